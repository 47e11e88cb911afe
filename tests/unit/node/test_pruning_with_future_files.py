"""A folder that is full of files from before the clock was set back still keeps the file that was just written."""

import os
import time
from unittest.mock import AsyncMock

from infctl_daemon.node.launch import tokenizer
from infctl_daemon.proc import exit_records


async def test_new_tokenizer_stays(tmp_path):
    for number in range(tokenizer.MAX_CACHED_FILES):
        (tmp_path / f"{number}.json").touch()
        os.utime(tmp_path / f"{number}.json", (0, time.time() + 3600))
    await tokenizer._fill_cache(tmp_path / "new.json", AsyncMock(return_value=b"{}"))
    assert (tmp_path / "new.json").exists()
    assert len(os.listdir(tmp_path)) == tokenizer.MAX_CACHED_FILES


def test_new_exit_record_stays(tmp_path):
    for year in (*range(2090, 2090 + exit_records.MAX_RECORDS), 2020):
        record = exit_records.ExitRecord(group="a", launch=f"a-{year}", ended_at=f"{year}-01-01T00:00:00.000Z")
        exit_records.write(tmp_path, record)
    records = exit_records.read(tmp_path, "a")
    assert record in records and len(records) == exit_records.MAX_RECORDS
