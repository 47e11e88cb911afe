#!/usr/bin/env bash
# Installs the working tree as users do, outside the checkout, and runs `infctl demo` with an empty home and no etcd:
# a git URL with `uv tool`, and a wheel with the lowest declared version of every dependency.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
checkout=$PWD uv=$PWD/.venv/bin/uv
export UV_PYTHON="$(realpath .venv/bin/python)" UV_LINK_MODE=copy

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
git init --quiet --bare "$work/infctl.git"
snapshot=(git --git-dir "$work/infctl.git" --work-tree . -c user.name=test -c user.email=test@localhost)
"${snapshot[@]}" add --all
"${snapshot[@]}" commit --quiet --no-verify --no-gpg-sign --message snapshot
cd "$work"

UV_TOOL_DIR=$work/tools UV_TOOL_BIN_DIR=$work/git/bin "$uv" tool install --quiet "git+file://$work/infctl.git"

"$uv" build --quiet --wheel --out-dir dist "$checkout"
"$uv" venv --quiet wheel
"$uv" pip install --quiet --python wheel --resolution lowest-direct --extra otel -r "$checkout/pyproject.toml" dist/*.whl
# The resolver silently takes a later version if a bound cannot be installed.
wheel/bin/python - <<'PYTHON'
import re, sys
from importlib.metadata import requires, version

bounds = [re.match(r"([\w-]+).*>=([\d.]+)", line).groups() for line in requires("infctl") if "extra ==" not in line]
wrong = [f"{name} {version(name)}, not {low}" for name, low in bounds if not f"{version(name)}.".startswith(f"{low}.")]
sys.exit(f"raise these lower bounds: {'; '.join(wrong)}" if wrong else 0)
PYTHON

mkdir home
user=()
if [ "$(id -u)" = 0 ] && setpriv --reuid nobody --regid nogroup --clear-groups "$UV_PYTHON" -c '' 2>/dev/null; then
  user=(setpriv --reuid nobody --regid nogroup --clear-groups)
  chown -R nobody home tools wheel
fi
run() { "${user[@]}" env -i HOME="$work/home" PATH=/usr/bin:/bin INFCTL_ETCD_MIRROR=off ${http_proxy:+http_proxy="$http_proxy"} "$@"; }

for kind in git wheel; do
  echo "== infctl demo, from $kind, as $(run id -un)"
  run timeout 180 "$kind/bin/infctl" demo --json
done
# What the demo does not use: the packaged units and examples, certificates, and all modules with the lowest dependencies.
run wheel/bin/infctl-noded install --gateway --print >/dev/null
run wheel/bin/infctl-noded check-config wheel/share/infctl/configs/node.example.yaml >/dev/null
run wheel/bin/infctl auth certs --dir home/pki --etcd localhost >/dev/null
run wheel/bin/python - <<'PYTHON'
import importlib, pkgutil, infctl, infctl_daemon, infctl_engine

for package in (infctl, infctl_daemon, infctl_engine):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if module.name.endswith("__main__"):
            continue
        try:
            importlib.import_module(module.name)
        except ModuleNotFoundError as error:
            # The plugin runs in SGLang's environment, and uses what is installed there.
            if package is not infctl_engine or error.name not in ("sglang", "torch", "fastapi", "starlette"):
                raise
PYTHON
