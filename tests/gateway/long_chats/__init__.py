"""The parts of test_long_chats.py."""
