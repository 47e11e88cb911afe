#!/usr/bin/env bash
# Prometheus's package, unpacked into the cache: promtool checks configs/prometheus and configs/grafana, and the test of
# the production guide runs the server. Needs apt; as root it brings the package lists up to date first.
set -euo pipefail

folder="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/promtool"

if [ -x "$folder/usr/bin/prometheus" ]; then
  exit 0
fi
if ! command -v apt-get >/dev/null; then
  echo "no apt here: alerts, rules and dashboards are not checked" >&2
  exit $(( ${CI:+1} + 0 ))
fi
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
if [ "$(id -u)" = 0 ]; then
  apt-get update -qq
fi
(cd "$work" && apt-get download -qq prometheus)
mkdir -p "$folder"
dpkg -x "$work"/prometheus_*.deb "$folder"
"$folder/usr/bin/promtool" --version >/dev/null
