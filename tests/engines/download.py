"""Downloads the trained model of the quick start for CPUs and of the benchmarks of the identity."""

from huggingface_hub import snapshot_download

if __name__ == "__main__":
    snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.txt", "model.safetensors"])
