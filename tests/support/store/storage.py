"""The budget, the block store and the token log on a given store."""

from infctl.store.keys import Keys
from infctl_daemon.gateway.journal.blocks import BlockStore
from infctl_daemon.gateway.journal.budget import BudgetSettings, StorageBudget
from infctl_daemon.gateway.journal.token_log import TokenLog


def make_budget(store, quota=2 << 30, compactor=None, **settings):
    return StorageBudget(store, Keys().etcd_usage, BudgetSettings(**settings), quota, compactor)


def make_blocks(store):
    return BlockStore(store, Keys(), make_budget(store))


def make_token_log(store, journal, lease, settings):
    return TokenLog(make_blocks(store), journal, lease, settings, 900)
