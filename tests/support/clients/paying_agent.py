"""An agent that streams a chat and runs each tool call as soon as it is complete. Its effect is a row in SQLite.

usage: paying_agent.py DATABASE STEP BODY GATEWAY...

At STEP of its first call, it prints the call's key and waits for a line of input. At the end it prints all results.
"""

import json
import sqlite3
import sys
from contextlib import closing, suppress

from infctl.sdk import RUN_AGAIN, Client


def sql(database, statement, *values):
    with closing(sqlite3.connect(database, isolation_level=None, timeout=60)) as connection:
        connection.execute("pragma synchronous = off")
        connection.execute("create table if not exists payments (key, invoice)")  # it would accept a duplicate
        return connection.execute(statement, values).fetchall()


def main(database, stop_at, body, *gateways):
    client = Client(gateways, retries=100)

    def reached(step, key):
        nonlocal stop_at
        if step == stop_at:
            stop_at = ""
            print(key, flush=True)
            sys.stdin.readline()

    def find_payment(key, invoice, note=""):
        rows = sql(database, "select rowid from payments where key = ?", key)
        return {"receipt": rows[0][0]} if rows else RUN_AGAIN

    @client.tool(compensate=find_payment, lease=2)
    def pay(key, invoice, note=""):
        reached("claimed", key)
        sql(database, "insert into payments values (?, ?)", key, invoice)
        reached("paid", key)
        return find_payment(key, invoice)

    results = {}
    headers = {"x-infctl-journal": "sync", "x-infctl-group": "slow"}
    for chunk in client.chat(**json.loads(body), idempotency_key=database, headers=headers):
        for delta in chunk.body["choices"][0]["delta"].get("tool_calls", ()):
            if "id" in delta:
                call = delta
                key = delta.get("idempotency_key", delta["id"])
                reached("streaming", key)
            else:
                call["function"]["arguments"] += delta["function"]["arguments"]
            with suppress(json.JSONDecodeError):
                json.loads(call["function"]["arguments"])
                results[key] = pay(call)
                reached("recorded", key)
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
