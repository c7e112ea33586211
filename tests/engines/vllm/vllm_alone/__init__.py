"""The parts of test_vllm_alone.py."""
