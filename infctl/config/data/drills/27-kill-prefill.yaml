apiVersion: infctl/v1
kind: Drill
metadata: {name: kill-prefill}
spec:
  title: A prefill worker dies halfway through a KV transfer
  about: >
    A transfer is held halfway, and every process of its prefill group is killed. Another prefill group computes the
    prompt, and the decode worker frees the memory that it had reserved.
  faults:
    - {act: kill, part: prefill, afterSeconds: 1}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 60, kvReleased: true}
