"""The digest of weight files covers every byte, is computed once, and belongs to the files that the engine loaded."""

import hashlib
import os
import shutil
import time
from pathlib import Path

import pytest
from conftest import eventually
from kvkeep import _native
from kvkeep.connectors.checkpoint import Checkpoint, Watch
from kvkeep.connectors.identity import Unknown, digest_of

SIZE = 1 << 20
MAX_REMEMBERED = 16_384


@pytest.fixture(autouse=True)
def remembered(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache/kvkeep/digests"


def write_model(folder):
    folder.mkdir()
    for shard in range(6):
        (folder / f"model-{shard}.safetensors").write_bytes(bytes([shard]) * SIZE)
    return folder


@pytest.fixture
def model(tmp_path):
    return write_model(tmp_path / "model")


@pytest.fixture(scope="module")
def settled_models(tmp_path_factory):
    models = [write_model(tmp_path_factory.mktemp("settled") / "model") for _ in range(10)]
    time.sleep(2.1)
    return models


@pytest.fixture
def settled(settled_models):
    """A model whose files are old enough for their digests to be remembered."""
    return settled_models.pop()


def digest_and_reads(model):
    """Also returns the number of files that were read."""

    def read_bytes():
        return int(Path("/proc/self/io").read_text().split()[1])

    before = read_bytes()
    return digest(model), (read_bytes() - before) // SIZE


def digest(model, **more):
    return Checkpoint.find(model, **more).digest()


def change_byte(path, at):
    """Keeps the size and the time of modification, as `rsync --inplace --times` does."""
    before = path.stat()
    tick()
    with path.open("r+b") as file:
        file.seek(at)
        file.write(b"\xff")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def tick():
    """Returns a time that lies between those of earlier and later changes of files, whose clock is coarse."""
    time.sleep(0.02)
    now = time.time_ns()
    time.sleep(0.02)
    return now


def chown(folder):
    """Gives everything the group that it has, as Kubernetes does for a pod with an fsGroup."""
    tick()
    for path in (folder, *folder.rglob("*")):
        os.chown(path, -1, path.lstat().st_gid, follow_symlinks=False)


def download(model, hub):
    """Copies a model in the way huggingface_hub stores a download."""
    snapshot = hub / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (hub / "blobs").mkdir()
    for path in model.iterdir():
        name = hashlib.sha256(path.read_bytes()).hexdigest()
        shutil.copy(path, hub / "blobs" / name)
        (snapshot / path.name).symlink_to(f"../../blobs/{name}")
    return snapshot


@pytest.mark.parametrize("at", [0, 123_457, SIZE - 1])
def test_any_changed_byte_changes_the_digest(settled, at):
    before = digest(settled)
    change_byte(settled / "model-3.safetensors", at)
    assert digest(settled) != before


def test_files_are_read_once(settled):
    first, reads = digest_and_reads(settled)
    assert reads == 6
    assert digest_and_reads(settled) == (first, 0)


def test_a_digest_that_release_0_3_remembered_is_used(settled, remembered):
    path = settled / "model-0.safetensors"
    stat = path.stat()
    entry = digest_of([str(path.resolve()), [stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns]])
    remembered.mkdir(parents=True)
    (remembered / entry).write_text("ab" * 32)
    assert digest(path) == digest_of([[path.name, "ab" * 32]])


def test_a_download_is_not_read_and_equals_its_copy(model, tmp_path):
    assert digest_and_reads(download(model, tmp_path / "hub")) == (digest(model), 0)


def test_a_download_that_was_overwritten_is_read(model, tmp_path):
    snapshot = download(model, tmp_path / "hub")
    tick()
    (snapshot / "model-1.safetensors").write_bytes(b"\x07" * SIZE)
    assert digest(snapshot) != digest(model)


@pytest.mark.parametrize("damage", ["garbage", "empty", "no folder"])
def test_a_damaged_memory_of_digests_costs_only_time(settled, remembered, damage):
    first = digest(settled)
    for entry in remembered.iterdir():
        entry.write_bytes(b"\xff" * 70 if damage == "garbage" else b"")
    if damage == "no folder":
        shutil.rmtree(remembered)
        remembered.write_text("a file")
    assert digest(settled) == first


def test_the_memory_of_digests_is_bounded_and_forgets_the_oldest(settled, remembered):
    recent = settled / "model-0.safetensors"
    old = remembered / "old"
    first = digest(recent)
    old.touch()
    os.utime(old, (0, 0))
    for number in range(MAX_REMEMBERED):
        (remembered / str(number)).hardlink_to(old)
    digest(settled / "model-1.safetensors")
    assert len(list(remembered.iterdir())) <= MAX_REMEMBERED
    assert digest_and_reads(recent) == (first, 0)


def test_only_files_that_an_engine_loads_count(model):
    first = digest(model)
    for name in ("pytorch_model.bin", "optimizer.pt", "README.md"):
        (model / name).write_text("not loaded")
    assert digest(model) == first
    assert digest(model, formats=["*.bin"]) != first
    (model / "adapter_config.json").write_text('{"lora_alpha": 32}')
    assert digest(model) != first


def test_files_that_change_after_they_were_listed_are_unknown(model):
    found = Checkpoint.find(model)
    change_byte(model / "model-2.safetensors", 5)
    with pytest.raises(Unknown, match="model-2.safetensors changed"):
        found.digest()


@pytest.mark.parametrize("how", ["written", "folder renamed", "link moved"])
def test_files_that_change_while_the_engine_starts_are_unknown(model, tmp_path, how):
    other = shutil.copytree(model, tmp_path / "other")
    link = tmp_path / "current"
    link.symlink_to(model)
    started = tick()
    (model / "engine.log").write_text("other files do not matter")
    Checkpoint.find(link, loaded_after_ns=started)
    if how == "written":
        change_byte(model / "model-2.safetensors", 5)
    elif how == "folder renamed":
        model.rename(tmp_path / "former")
        other.rename(model)
    else:
        link.unlink()
        link.symlink_to(other)
    with pytest.raises(Unknown, match="while the engine was starting"):
        Checkpoint.find(link, loaded_after_ns=started)


@pytest.mark.parametrize("when", ["before the listing", "after the listing", "during the reading"])
@pytest.mark.parametrize("name", ["model", "current"])
def test_a_chown_during_the_start_keeps_a_remembered_digest(model, tmp_path, monkeypatch, when, name):
    (tmp_path / "current").symlink_to(model)
    path = tmp_path / name
    first = digest(path)
    started = tick()
    if when == "before the listing":
        chown(tmp_path)
        # Another engine, which has started later, reads the files first.
        assert digest(path) == first
    found = Checkpoint.find(path, loaded_after_ns=started)
    if when == "after the listing":
        chown(tmp_path)
    elif when == "during the reading":
        read = _native._sha256
        interrupted = set()

        def chown_and_read(file, *more):
            if file not in interrupted:
                interrupted.add(file)
                os.chown(file, -1, file.stat().st_gid)
            return read(file, *more)

        monkeypatch.setattr(_native, "_sha256", chown_and_read)
    assert found.digest() == first


def test_a_download_needs_no_remembered_digest_after_a_chown(model, tmp_path):
    snapshot = download(model, tmp_path / "hub")
    started = tick()
    chown(tmp_path / "hub")
    assert digest(snapshot, loaded_after_ns=started) == digest(model)


@pytest.mark.parametrize("is_read_later", [False, True])
def test_a_chown_is_a_miss_without_a_digest_from_before_the_start(model, is_read_later):
    started = tick()
    chown(model)
    if is_read_later:
        digest(model)
    with pytest.raises(Unknown, match="while the engine was starting"):
        digest(model, loaded_after_ns=started)


@pytest.mark.parametrize("is_read_later", [False, True])
@pytest.mark.parametrize("is_listed_before", [False, True])
def test_a_write_that_looks_like_a_chown_is_a_miss(model, is_listed_before, is_read_later):
    digest(model)
    started = tick()
    found = Checkpoint.find(model, loaded_after_ns=started)
    change_byte(model / "model-2.safetensors", 5)
    if is_read_later:
        digest(model)
    with pytest.raises(Unknown, match="model-2.safetensors changed"):
        (found if is_listed_before else Checkpoint.find(model, loaded_after_ns=started)).digest()


@pytest.mark.parametrize("name", ["model/model-2.safetensors", "model", "current"])
def test_weights_that_are_moved_back_during_the_start_are_a_miss_despite_their_digest(model, tmp_path, name):
    link = tmp_path / "current"
    link.symlink_to(model)
    digest(link)
    (tmp_path / name).rename(tmp_path / "away")
    started = tick()
    (tmp_path / "away").rename(tmp_path / name)
    with pytest.raises(Unknown, match="while the engine was starting"):
        digest(link, loaded_after_ns=started)


@pytest.mark.parametrize("is_download", [False, True])
def test_a_link_that_moves_is_a_miss_even_if_its_folder_gets_its_time_back(model, tmp_path, is_download):
    other = shutil.copytree(model, tmp_path / "other")
    change_byte(other / "model-2.safetensors", 5)
    other = download(other, tmp_path / "hub") if is_download else other
    link = tmp_path / "current"
    link.symlink_to(model)
    assert digest(link) != digest(other)
    started = tick()
    link.unlink()
    link.symlink_to(other)
    os.utime(tmp_path, (0, 0))
    with pytest.raises(Unknown, match="while the engine was starting"):
        digest(link, loaded_after_ns=started)


@pytest.mark.parametrize("how", ["chown", "written", "moved back"])
def test_watched_files_are_in_doubt_until_they_were_read_again(model, how):
    path = model / "model-2.safetensors"
    loaded = Checkpoint.find(model)
    loaded.digest()
    watch = Watch(loaded)
    assert watch.is_same(Checkpoint.find(model))
    if how == "chown":
        chown(model)
    elif how == "written":
        change_byte(path, 5)
    else:
        tick()
        path.rename(model / "away").rename(path)
    now = Checkpoint.find(model)
    assert not watch.is_same(now)
    eventually(lambda: watch.is_same(now) is not None)
    assert watch.is_same(now) == (how == "chown")


@pytest.mark.parametrize("name", ["", "nobody/nothing", "empty"])
def test_the_error_says_that_there_are_no_weights(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "empty").mkdir()
    with pytest.raises(Unknown, match="contains no file named|neither a folder nor a downloaded model"):
        Checkpoint.find(name)
