#!/usr/bin/env bash
# Debian's podman, for the tests of container images. Installing it takes root and apt; without them those tests are
# skipped, and in CI this fails instead.
set -euo pipefail

if command -v podman >/dev/null && command -v crun >/dev/null && command -v catatonit >/dev/null; then
  exit 0
fi
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
  echo "podman is not installed, and not root with apt; the tests of container images are skipped" >&2
  exit $(( ${CI:+1} + 0 ))
fi
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends podman crun catatonit >/dev/null
podman --version
