#!/usr/bin/env bash
# Debian's Slurm, for the test of configs/serve.sbatch. It is unpacked into the cache, because installing it would start
# its daemons. Needs apt.
set -euo pipefail

folder="${XDG_CACHE_HOME:-$HOME/.cache}/infctl/slurm"
if [ -e "$folder/complete" ] || ! command -v apt-get >/dev/null; then
  exit 0
fi
mkdir -p "$folder"
cd "$folder"
[ "$(id -u)" != 0 ] || apt-get update -qq
packages=(slurmctld slurmd slurm-client slurm-wlm-basic-plugins munge)
mapfile -t missing < <(apt-get install --simulate --no-install-recommends "${packages[@]}" | awk '/^Inst/ {print $2}')
apt-get download -qq "${packages[@]}" "${missing[@]}"
for package in *.deb; do
  dpkg -x "$package" .
  rm "$package"
done
for program in usr/sbin/*-wlm; do
  ln -sf "${program##*/}" "${program%-wlm}"
done
touch complete
