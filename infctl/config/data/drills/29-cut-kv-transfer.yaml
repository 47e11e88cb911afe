apiVersion: infctl/v1
kind: Drill
metadata: {name: cut-kv-transfer}
spec:
  title: KV transfers freeze halfway
  about: >
    The transfers of one prefill group stop halfway, while both workers keep running. No decode worker may start on
    partial KV: the requests move to another pair, and nothing is restarted.
  faults:
    - {act: cut, part: kv-transfer, afterSeconds: 1, lastsSeconds: 1}
  promise: {pauseSeconds: 5, firstTokenSeconds: 15, readySeconds: 60, kvReleased: true}
