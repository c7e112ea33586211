"""Compares transformers with a `PrefixStore` and alone (test_transformers_alone.py)."""
