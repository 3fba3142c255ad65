"""The detectors of torchvision, each with a narrow backbone."""

from functools import partial

import torch
from torch import nn
from torchvision.models import detection, mobilenet_v3_small
from torchvision.models.detection import anchor_utils, faster_rcnn, keypoint_rcnn, mask_rcnn, ssdlite
from torchvision.models.detection.backbone_utils import BackboneWithFPN
from torchvision.ops import FrozenBatchNorm2d

from tests.sweeps.cases import Case

CHANNELS = 32
SIDE = 64
SIZE = {"min_size": SIDE, "max_size": SIDE}


def backbone():
    body = mobilenet_v3_small().features[:7]
    body[0][1] = FrozenBatchNorm2d(16)
    body[0].requires_grad_(False)
    return BackboneWithFPN(body, {"0": "0", "1": "1", "3": "2", "6": "3"}, [16, 16, 24, 40], CHANNELS)


def two_stage(kind, **heads):
    boxes = {
        "box_head": faster_rcnn.TwoMLPHead(CHANNELS * 49, 32),
        "box_predictor": faster_rcnn.FastRCNNPredictor(32, 3),
    }
    return kind(backbone(), box_batch_size_per_image=16, rpn_pre_nms_top_n_train=20, **SIZE, **boxes, **heads)


def masks():
    head = mask_rcnn.MaskRCNNHeads(CHANNELS, (32, 32), 1)
    return two_stage(detection.MaskRCNN, mask_head=head, mask_predictor=mask_rcnn.MaskRCNNPredictor(32, 32, 3))


def keypoints():
    head = keypoint_rcnn.KeypointRCNNHeads(CHANNELS, (32, 32))
    predictor = keypoint_rcnn.KeypointRCNNPredictor(32, 1)
    return two_stage(detection.KeypointRCNN, keypoint_head=head, keypoint_predictor=predictor)


def single_shot(is_lite):
    anchors = anchor_utils.DefaultBoxGenerator([[2]] * 5)
    body = backbone()
    body.out_channels = [CHANNELS] * 5
    lite = ssdlite.SSDLiteHead(body.out_channels, anchors.num_anchors_per_location(), 3, nn.BatchNorm2d)
    return detection.ssd.SSD(body, anchors, (SIDE, SIDE), 3, head=lite if is_lite else None)


def loss(model):
    images = list(torch.rand(2, 3, SIDE, SIDE))
    if not model.training:  # a detector then returns boxes instead of losses
        model(images)
        return sum(level.square().mean() for level in model.backbone(torch.stack(images)).values())
    target = {
        "boxes": torch.tensor([[8.0, 8.0, 40.0, 48.0]]),
        "labels": torch.tensor([1]),
        "masks": torch.ones(1, SIDE, SIDE, dtype=torch.uint8),
        "keypoints": torch.tensor([[[20.0, 20.0, 1.0]]]),
    }
    return sum(model(images, [target, target]).values())


def cases():
    models = {
        "FasterRCNN": partial(two_stage, detection.FasterRCNN),
        "MaskRCNN": masks,
        "KeypointRCNN": keypoints,
        "RetinaNet": lambda: detection.RetinaNet(backbone(), 3, **SIZE),
        "FCOS": lambda: detection.FCOS(backbone(), 3, **SIZE),
        "SSD": partial(single_shot, is_lite=False),
        "SSDLite": partial(single_shot, is_lite=True),
    }
    return {name: Case(model, loss, is_large=True) for name, model in models.items()}
