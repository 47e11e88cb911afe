apiVersion: infctl/v1
kind: Drill
metadata: {name: parity}
spec:
  title: The gateway answers as the engine itself does
  about: >
    A few chats go to an engine's own chat route and through a gateway, streamed and whole, and one of them migrates.
    The prompts, tokens, reasoning, text and tool calls must agree, apart from rounding. No other stream is affected.
  faults:
    - {act: migrate, part: own-stream}
  limits: {groups: 0, seconds: 900}
