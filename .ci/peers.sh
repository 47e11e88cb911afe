#!/usr/bin/env bash
# Builds an environment for each router that the gateway is measured against, from the package registry.
# `peers.sh NAME...` builds only those.
#
# What stays true: a second run with the same recipe does nothing; a peer that cannot be installed leaves a line that
# says why in <peer>/absent, and the others are built all the same. pip's own settings say where packages come from.
set -euo pipefail

peers="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/peers"
python="${PYTHON:-python3}"
wanted="$*"

mkdir -p "$peers"
exec 9>"$peers/lock"
flock -w 900 9 || { echo "peers: another build has held $peers/lock for 15 minutes" >&2; exit 1; }

# peer NAME ALONE WITH: the packages ALONE are installed without what they ask for, which is mostly for other work
peer() {
  local name="$1" home="$peers/$1" log="$peers/$1.log" recipe="$2 | $3"
  local -a alone with
  [[ -z "$wanted" || " $wanted " == *" $name "* ]] || return 0
  read -ra alone <<<"$2"
  read -ra with <<<"$3"
  if [[ "$(cat "$home/recipe" 2>/dev/null)" != "$recipe" ]]; then
    echo "peers: building $name" >&2
    rm -rf "$home"
    if "$python" -m venv "$home" >"$log" 2>&1 && "$home/bin/python" -m pip install "${with[@]}" >>"$log" 2>&1 &&
      "$home/bin/python" -m pip install --no-deps "${alone[@]}" >>"$log" 2>&1; then
      printf '%s\n' "$recipe" >"$home/recipe"
    else
      mkdir -p "$home"
      { grep -m1 '^ERROR' "$log" || tail -n 1 "$log"; } >"$home/absent"
    fi
  fi
  if [[ -e "$home/absent" ]]; then
    printf '%s: absent: %s\n' "$name" "$(cat "$home/absent")"
  else
    printf '%s: %s\n' "$name" "$home"
  fi
}

peer sglang-router sglang-router==0.3.2 'aiohttp fastapi orjson setproctitle uvicorn'
peer smg smg==1.13.0 setproctitle
peer dynamo 'ai-dynamo==1.6.1 ai-dynamo-runtime==1.6.1' \
  'aiohttp msgspec packaging prometheus-client pydantic<=2.13.5 pyyaml pyzmq uvloop'
