apiVersion: infctl/v1
kind: Drill
metadata: {name: lose-kv-store}
spec:
  title: A worker dies while the shared KV store is gone
  about: >
    The pool's KV store disappears for 8 seconds, and the busiest group is killed meanwhile. Its streams migrate, and
    their prompts are computed. When the store is back, it has no orphan and no corrupt block.
  faults:
    - {act: kill, part: kv-store, afterSeconds: 1, lastsSeconds: 8}
    - {act: kill, part: worker, which: busy, afterSeconds: 2}
  traffic: {promptWords: 320}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 60, kvReleased: true}
