#!/usr/bin/env bash
# The server for the request store's tests: conda-forge's Valkey where micromamba is installed, else Debian's Redis.
# That is unpacked into the cache, because installing it would start a server.
set -euo pipefail

folder="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/valkey"
server="$folder/bin/valkey-server"

if [ -x "$server" ]; then
  exit 0
fi
if command -v micromamba >/dev/null && micromamba create -q -y -p "$folder" -c conda-forge valkey-server; then
  exec "$server" --version
fi
if ! command -v apt-get >/dev/null; then
  echo "neither micromamba nor apt here: the tests on Valkey are skipped" >&2
  exit $(( ${CI:+1} + 0 ))
fi
mkdir -p "$folder/bin"
cd "$folder"
if [ "$(id -u)" = 0 ]; then
  apt-get update -qq
fi
apt-get download -qq redis-server redis-tools libatomic1 libjemalloc2 liblzf1
for package in ./*.deb; do
  dpkg -x "$package" .
  rm "$package"
done
libraries=("$folder"/usr/lib/*-linux-gnu)
printf '#!/usr/bin/env bash\nLD_LIBRARY_PATH=%q exec %q "$@"\n' "${libraries[0]}" "$folder/usr/bin/redis-server" >"$server"
chmod +x "$server"
"$server" --version
