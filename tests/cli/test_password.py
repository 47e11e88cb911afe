"""A context that authenticates to etcd with a user name and password."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.ports.login import PasswordLogin
from infctl.ports.store import Events
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import PoolSpec
from tests.support.store.etcd import BINARIES, ETCDCTL


@pytest.mark.skipif(ETCDCTL is None, reason="no etcdctl on this machine")
async def test_password_login_renews_an_invalid_token(tmp_path: Path) -> None:
    folder = tmp_path / "config" / "infctl"
    folder.mkdir(parents=True)
    password = folder / "secret"
    password.write_text("open sesame\n")

    def run(*argv: str, **env: str) -> tuple[int, str, str]:
        process = subprocess.run(argv, env={**os.environ, **env}, capture_output=True, text=True, timeout=60)
        return process.returncode, process.stdout, process.stderr

    async def infctl(*words: str) -> tuple[int, str, str]:
        argv = (sys.executable, "-m", "infctl.cli.entry", *words, "--context", "prod")
        return await asyncio.to_thread(run, *argv, HOME=str(tmp_path), XDG_CONFIG_HOME=str(tmp_path / "config"))

    server = EmbeddedEtcd(tmp_path / "etcd", binary=BINARIES[-1].path, unsafe_no_fsync=True)
    try:
        endpoint = (await server.start()).endpoint
        text = f'[contexts.prod]\nendpoints = ["{endpoint}"]\nuser = "root"\npassword_file = "secret"\n'
        (folder / "config.toml").write_text(text)

        def etcdctl(*words: str) -> None:
            argv = (str(ETCDCTL), "--endpoints", endpoint, *words)
            code, _, err = run(*argv, ETCDCTL_API="3")
            assert code == 0, err

        for line in (("user", "add", "root:open sesame"), ("user", "grant-role", "root", "root"), ("auth", "enable")):
            etcdctl(*line)
        store = EtcdStore([endpoint], login=PasswordLogin("root", password))
        keys = Keys("default")
        start = await store.put(keys.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
        assert await infctl("get", "pools", "-o", "name") == (0, "pool/p\n", "")
        # this makes etcd forget every token
        etcdctl("--user", "root:open sesame", "auth", "disable")
        etcdctl("auth", "enable")
        assert await store.get(keys.pool_spec("p")) is not None
        watch = store.watch(keys.pools, start_revision=start)
        async with asyncio.timeout(45):
            assert isinstance(await anext(watch), Events)
        await store.close()
        password.write_text("open barley\n")
        code, out, err = await infctl("get", "pools")
        assert (code, out) == (77, "") and "StorePermissionDenied" in err and "barley" not in err
        password.unlink()
        assert (await infctl("get", "pools"))[0] == 2
    finally:
        await server.stop()
