"""Downloads the trained model of the quick start for CPUs and of the benchmarks."""

from pathlib import Path

from huggingface_hub import snapshot_download


def download() -> Path:
    """Returns the folder of the model."""
    files = ["*.json", "*.txt", "model.safetensors"]
    return Path(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=files))


if __name__ == "__main__":
    download()
