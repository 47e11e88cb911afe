#!/usr/bin/env bash
# Installs the coding agents that a test runs against the gateway into the cache. It runs none of their code: the
# test starts them, in a network namespace. A second run with the same versions does nothing.
set -euo pipefail

agents="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/agents"
packages=(@openai/codex@0.182.0 opencode-ai@1.19.6)

mkdir -p "$agents"
exec 9>"$agents/lock"
flock -w 900 9 || { echo "agents: another build has held $agents/lock for 15 minutes" >&2; exit 1; }

if ! command -v npm >/dev/null; then
  echo "agents: npm is not installed, so the test of the coding agents will be skipped" >&2
elif ! grep -qsxF "${packages[*]}" "$agents/installed"; then
  npm install --prefix "$agents" --ignore-scripts --silent --no-audit --no-fund --no-update-notifier "${packages[@]}"
  echo "${packages[*]}" >"$agents/installed"
fi
echo "agents: $agents"
