"""Find tree crowns in an aerial image with DeepForest."""

from pathlib import Path

import torch
from deepforest import get_data, main, preprocess
from pytorch_lightning import seed_everything
from torchvision.models.detection import RetinaNet
from torchvision.models.detection.backbone_utils import resnet_fpn_backbone

import lightning_dopt  # noqa: F401

from ._round_trip import report, trainer_options


def network() -> RetinaNet:
    """Return a detector that needs no download."""
    backbone = resnet_fpn_backbone(backbone_name="resnet18", weights=None, norm_layer=torch.nn.BatchNorm2d)
    return RetinaNet(backbone, num_classes=1, min_size=64, max_size=64)


if __name__ == "__main__":
    seed_everything(0, verbose=False)
    if not Path("tiles").exists():
        image = get_data("OSBS_029.tif")
        preprocess.split_raster(
            get_data("OSBS_029.csv"), image, patch_size=150, save_dir="tiles", root_dir=Path(image).parent
        )
    tiles = {"csv_file": "tiles/OSBS_029.csv", "root_dir": "tiles"}
    options = {"train": tiles, "validation": tiles, "num_classes": 1, "label_dict": {"Tree": 0}}
    module = main.deepforest(model=network(), config_args=options | {"validation": {}})
    module.set_labels({"Tree": 0})
    module.config.validation.update(tiles)
    module.create_trainer(max_epochs=2, **trainer_options())
    module.trainer.fit(module)
    module.config.validation.csv_file = None
    module.save_model("trees.ckpt")
    loaded = main.deepforest.load_from_checkpoint("trees.ckpt", model=network())
    features = [each.model.eval().backbone(torch.ones(1, 3, 64, 64))["pool"] for each in (module, loaded)]
    report(module.trainer, f"validation loss {module.trainer.callback_metrics['val_loss']:.3f}", *features)
