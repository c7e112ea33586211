"""The parts of test_llama_alone.py, which compares llama-server behind the gateway with llama-server alone."""
