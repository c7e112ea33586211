"""Compares the life cycle of `kvkeep serve` with that of `vllm serve`, under the same signals, limits and restarts.

`cases` draws a sequence, `runner` has `player` live through it in a `pod` for each command, and `rules` compares the outcomes.
"""
