"""The load of a GPU host on full tiers and a slow disk, in which some clients freeze, die, cancel or give up.

A seed draws a `cast` of processes: `engine`, `session_writer` and `stock_client`. The `scenario` disturbs the victims among them on a
`host`, while all of them write their calls into a `journal`. Every reader compares each byte with the `prefixes`, the `oracle` judges
the calls of the healthy clients, and the `audit` checks what the servers hold afterwards.
"""
