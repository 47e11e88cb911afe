#!/usr/bin/env bash
# Builds the environment of the real engine (SGLang on plain CPUs) and the tiny model it serves.
#
# SGLANG selects the version; each has its own folder, and two versions can be built at once. A second run does nothing.
set -euo pipefail

here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
cache="${XDG_CACHE_HOME:-$HOME/.cache}/infctl"
sglang_version="${SGLANG:-1.0.1}"
venv="${INFCTL_SGLANG_ENV:-$cache/sglang-$sglang_version}"
model="$cache/models/tiny-llama"
model_script="$here/../tests/support/engines/tiny_model.py"

[[ -e "$venv/.infctl-recipe" ]] || echo "installing SGLang (minutes, 7 GB); see $venv.log" >&2
PYTHONPATH="$here/.." "${PYTHON:-python3}" -m infctl.client.local.sglang_install "$venv" "$sglang_version"

mkdir -p "$(dirname "$model")"
exec 9>"$model.lock"
flock -w 1800 9 || { echo "another build has held $model.lock for 30 minutes" >&2; exit 1; }
model_hash="$(sha256sum <"$model_script" | cut -c1-16)"
if [[ ! -f "$model/config.json" || "$(cat "$model/.infctl-recipe" 2>/dev/null)" != "$model_hash" ]]; then
  fresh="$(mktemp -d "$(dirname "$model")/.tiny-llama.XXXXXX")"
  trap 'rm -rf "$fresh"' EXIT
  HF_HUB_OFFLINE=1 TOKENIZERS_PARALLELISM=false "$venv/bin/python" "$model_script" "$fresh" >&2
  printf '%s\n' "$model_hash" >"$fresh/.infctl-recipe"
  chmod 755 "$fresh"
  stale="$fresh.old" # a reader never meets half a folder
  [[ ! -e "$model" ]] || mv "$model" "$stale"
  mv "$fresh" "$model"
  rm -rf "$stale"
  trap - EXIT
fi
printf 'python=%s\nmodel=%s\n' "$venv/bin/python" "$model"
