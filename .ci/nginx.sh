#!/usr/bin/env bash
# Debian's nginx, which a test puts in front of the gateway. It is unpacked into the cache, because installing it would
# start a server on port 80. Needs apt; as root it updates the package lists first.
set -euo pipefail

folder="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/nginx"

if [ -x "$folder/usr/sbin/nginx" ]; then
  exit 0
fi
if ! command -v apt-get >/dev/null; then
  echo "no apt here: the test behind nginx is skipped" >&2
  exit $(( ${CI:+1} + 0 ))
fi
mkdir -p "$folder"
cd "$folder"
if [ "$(id -u)" = 0 ]; then
  apt-get update -qq
fi
apt-get download -qq nginx
dpkg -x nginx_*.deb .
rm nginx_*.deb
usr/sbin/nginx -v
