#!/usr/bin/env bash
# Mooncake, for real prefill/decode pairs. Its libraries take root and apt; without them those tests are skipped, and in
# CI this fails instead.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
target="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/mooncake"
if [ ! -d "$target" ]; then
  rm -rf "$target.new"
  # The wheel must fit SGLang's Python, which is older than ours.
  version="$("${PYTHON:-python3}" -c 'from infctl.client.local.toolchain import check_toolchain
print(check_toolchain(print, for_cpu=True, for_services=False).version)')"
  "${PYTHON:-python3}" -m pip install --quiet --no-deps --python-version "$version" --target "$target.new" \
    mooncake-transfer-engine-non-cuda==0.3.13.post1
  mv "$target.new" "$target"
fi
if [[ "$(ldd "$target"/mooncake/engine*.so)" != *"not found"* ]]; then
  exit 0
fi
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
  echo "Mooncake's libraries are missing, and not root with apt: tests with real pairs are skipped" >&2
  exit $(( ${CI:+1} + 0 ))
fi
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends \
  libibverbs1 librdmacm1 libnuma1 libcurl4 liburing2 >/dev/null
