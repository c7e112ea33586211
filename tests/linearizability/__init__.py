"""Records the calls of concurrent clients against real processes, and lets Porcupine judge whether they are linearizable."""
