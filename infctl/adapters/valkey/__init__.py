"""The request store on Valkey or Redis (ADR 20). Its modules import redis-py, so import them only when needed."""
