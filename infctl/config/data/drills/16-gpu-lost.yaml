apiVersion: infctl/v1
kind: Drill
metadata: {name: gpu-lost}
spec:
  title: A GPU falls off the bus
  about: >
    The node daemon receives Xid 79 for a GPU of the busiest group and marks the GPU as lost. The launch on it ends, its
    streams migrate to another group, and the group waits until the GPU is back.
  faults:
    - {act: xid-79, part: gpu, which: busy, afterSeconds: 1, lastsSeconds: 6}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 60}
