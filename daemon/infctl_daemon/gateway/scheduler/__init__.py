"""Decides when and where an attempt runs. Each folder applies the rules of its namesake in `domain.routing`.

A request is rendered in `prepare`, waits in `queues`, gets a worker from `router`, and is started by `dispatcher`.
"""
