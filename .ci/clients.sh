#!/usr/bin/env bash
# Installs the client libraries that the tests run against the gateway into the cache, apart from infctl's own
# dependencies. A second run with the same versions does nothing.
set -euo pipefail

clients="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/clients"
requirements="$(dirname "${BASH_SOURCE[0]}")/../tests/support/clients/programs/requirements.txt"
node_openai=7.83.0

mkdir -p "$clients"
exec 9>"$clients/lock"
flock -w 900 9 || { echo "clients: another build has held $clients/lock for 15 minutes" >&2; exit 1; }

if ! cmp -s "$requirements" "$clients/python/requirements.txt"; then
  "${PYTHON:-python3}" -m venv "$clients/python"
  "$clients/python/bin/python" -m pip install --quiet --requirement "$requirements"
  cp "$requirements" "$clients/python/requirements.txt"
fi
if ! command -v npm >/dev/null; then
  echo "clients: npm is not installed, so the tests of the client libraries will be skipped" >&2
elif ! grep -qs "\"version\": \"$node_openai\"" "$clients/node/node_modules/openai/package.json"; then
  npm install --prefix "$clients/node" --silent --no-audit --no-fund --no-update-notifier "openai@$node_openai"
fi
echo "clients: $clients"
