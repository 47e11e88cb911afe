#!/usr/bin/env bash
# The etcd versions that the tests run on, unpacked into the cache by infctl's own code. Fails where apt cannot supply them.
#   etcd.sh 3.4        the oldest supported server (Debian 12)
#   etcd.sh 3.5 BIN    what a checkout runs (Debian 13, or else the distribution's own), linked into BIN
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

etcd="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/etcd-$1/usr/bin/etcd"
[ "$1" = 3.4 ] && suite=bookworm || suite=
[ -x "$etcd" ] || etcd="$("${PYTHON:-python3}" -m infctl.adapters.etcd_package $suite)"
if [ -n "${2:-}" ]; then  # a hard link stays when the cache is emptied
  ln -f "$etcd" "${etcd}ctl" "$2/" 2>/dev/null || install "$etcd" "${etcd}ctl" "$2/"
fi
