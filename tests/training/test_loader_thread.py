"""Tests that the loader thread uses the selected GPU, and hands its batches over safely."""

import threading
from unittest import mock

import torch

from demo_t2v.losses.objective import DenoiserBatch
from demo_t2v.training.data.loader_stream import LoaderStream
from demo_t2v.training.trainer import train
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import config


def test_training_and_loader_threads_select_the_same_gpu(tmp_path):
    selected = {}

    def select(index):
        selected[threading.current_thread().name] = index

    with (
        mock.patch("demo_t2v.core.devices.get_process_device", return_value="cpu:1"),
        mock.patch.object(torch.accelerator, "current_device_index", return_value=0),
        mock.patch.object(torch.accelerator, "set_device_index", select),
    ):
        run(config(tmp_path, num_steps=2))
    assert selected == {threading.current_thread().name: 1, "data_0": 1}


def test_attention_is_not_cudnn_in_the_forward_and_backward_pass(tmp_path):
    task = TinyTask(config(tmp_path, num_steps=2))
    enabled = []

    def record(*_):
        enabled.append(torch.backends.cuda.cudnn_sdp_enabled())

    task.model.register_forward_hook(record)
    task.model[0].weight.register_hook(record)
    list(train(task, task.config))
    assert set(enabled) == {False}
    assert torch.backends.cuda.cudnn_sdp_enabled()


def test_training_stream_waits_for_the_upload_and_keeps_its_memory():
    """The meta device stands in for a GPU."""
    training, loading = mock.Mock(), mock.Mock(device=torch.device("meta"))
    rows = torch.zeros(1, 3).expand(2, -1)
    empty_like = torch.empty_like
    with (
        mock.patch.object(torch.cuda, "current_stream", return_value=training),
        mock.patch.object(torch.cuda, "Stream", return_value=loading),
        mock.patch.object(torch, "empty_like", lambda tensor, **_: empty_like(tensor)),
        mock.patch.object(torch.Tensor, "record_stream") as record_stream,
    ):
        stream = LoaderStream(torch.device("cuda"))
        batch = stream.receive(stream.upload(DenoiserBatch(*[rows] * 6)))
    devices = {name: value.device.type for name, value in vars(batch).items() if value is not None}
    assert [name for name in devices if devices[name] == "cpu"] == [
        "motion_ids",
        "has_motion_prompt",
    ]
    assert record_stream.call_args_list == [mock.call(training)] * 4
    training.wait_event.assert_called_once_with(loading.record_event.return_value)
