"""with_ultralytics.py [CHECKPOINT] trains a detector for five epochs of five steps."""

import json
import os
import sys

import made_up
import shims
import torch

MODEL = {
    "nc": 1,
    "backbone": [[-1, 1, "Conv", [8, 3, 2]]] * 3,
    "head": [[[2], 1, "Detect", ["nc"]]],
}


def write_data(folder):
    made_up.write_images(folder / "images", 20)
    (folder / "labels").mkdir()
    for index in range(20):
        (folder / f"labels/{index}.txt").write_text("0 0.5 0.5 0.6 0.6\n")
    description = {"train": "images", "val": "images", "names": ["thing"]}
    (folder / "data.yaml").write_text(json.dumps(description))
    (folder / "model.yaml").write_text(json.dumps(MODEL))


def train(checkpoint=None):
    from ultralytics import YOLO
    from ultralytics.data import utils
    from ultralytics.models.yolo.detect import DetectionTrainer
    from ultralytics.nn.autobackend import AutoBackend
    from ultralytics.utils import callbacks, nms

    class OnCpus(DetectionTrainer):
        def __init__(self, **arguments):
            super().__init__(**arguments)
            self.world_size = int(os.environ["WORLD_SIZE"])

        def _setup_ddp(self):
            torch.distributed.init_process_group("gloo")

    utils.check_font = shims.do_nothing  # It downloads one.
    callbacks.add_integration_callbacks = shims.do_nothing  # These are trackers and telemetry.
    if lacks_operators:
        torch.library.impl("torchvision::nms", "cpu", nms.TorchNMS.nms)
    shims.force(AutoBackend, "__init__", device=torch.device("cpu"))
    options = {"trainer": OnCpus, "device": "cpu", "plots": False}
    if checkpoint:
        YOLO(checkpoint).train(resume=True, **options)
    else:
        sizes = {"epochs": 5, "imgsz": 32, "batch": 4, "nbs": 4}
        out = os.path.abspath("out")
        YOLO("data/model.yaml").train(data="data/data.yaml", project=out, **sizes, **options)


os.environ.update(YOLO_OFFLINE="1", YOLO_AUTOINSTALL="0", YOLO_CONFIG_DIR=os.path.abspath("cache"))
torch.cuda.current_device = lambda: 0
shims.cuda_to_cpu()
lacks_operators = shims.allow_torchvision()
shims.kill_at_step(13)
made_up.once("data", write_data)
train(*sys.argv[1:])
