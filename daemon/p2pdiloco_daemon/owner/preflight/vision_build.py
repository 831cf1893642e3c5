"""Builds the run of an image classifier, whose classes and head are derived from its images."""

from pathlib import Path

import torch
from transformers import PretrainedConfig, PreTrainedModel

from p2pdiloco.data.checks.refusals import require_few_bad_rows
from p2pdiloco.data.classification.reader import open_images, prepare_images, usual_side
from p2pdiloco.data.classification.shards import Classes, ImageSummary, write_image_shards
from p2pdiloco.errors import UserError
from p2pdiloco.models import classifiers, probes
from p2pdiloco.models.classifiers import ImageProcessing
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.report import DataFacts, ImageFacts
from p2pdiloco_daemon.owner.preflight.run_writing import (
    Built,
    completed,
    finish_files,
    require_room,
    write_base,
    write_states,
)
from p2pdiloco_daemon.system.progress import progress_bar


def build_vision_run(inputs: Inputs, directory: Path, is_kept: bool) -> Built:
    """Builds the run. A bad configuration is refused before the images are read."""
    draft = inputs.draft
    files = RunFiles.in_directory(directory)
    config, processing = architecture_of(inputs)
    _check_architecture(inputs, config)
    own_classes = classifiers.classes_of(config) if inputs.model.checkpoint else []
    written = _write_images(inputs, processing, own_classes, files)
    classes = list(written.counts)
    model = _original_model(inputs, classifiers.with_classes(config, classes))
    logits = probes.probe_image_logits(model, processing.size)
    if draft.adapter:
        if draft.adapter.start:
            raise UserError("adapter.start is for language models; name the merged classifier")
        classifiers.adapt(model, draft.adapter, draft.seed)
    genesis = write_states(draft, model, classifiers.merged_buffers(model), directory)
    classifiers.save_untrained_classifier(model, draft, files)
    processing.save(files.model)
    footprint = probes.measure_image_footprint(model, processing.size)
    base = write_base(inputs, files, is_kept)
    manifest = finish_files(inputs, files, model, draft.task_name, footprint, base)
    data = _data_facts(inputs, written)
    images = ImageFacts(
        classes=written.counts,
        height=processing.size[0],
        width=processing.size[1],
        augment=draft.data.augment,
        keeps_head=classes == own_classes,
    )
    spec = completed(draft, genesis.model_copy(update={"manifest": manifest}), data)
    return Built(spec, type(model).__name__, model.config, logits, data, images)


def architecture_of(inputs: Inputs) -> tuple[PretrainedConfig, ImageProcessing]:
    """Returns the model's configuration, still without classes, and its image processor."""
    model = inputs.model
    data = inputs.draft.data
    if model.checkpoint:
        return classifiers.checkpoint_config(model.checkpoint), ImageProcessing.load(
            model.checkpoint
        )
    stated = classifiers.stated_image_size(model)
    if stated and data.image_size not in (None, stated):
        raise UserError(
            f"data.image_size is {data.image_size} and model.config.image_size {stated}; remove one"
        )
    side = (
        data.image_size
        or stated
        or classifiers.image_size_for(model, usual_side(data, inputs.base))
    )
    return classifiers.new_config(model, side), ImageProcessing.square(side)


def _check_architecture(inputs: Inputs, config: PretrainedConfig) -> None:
    """Checks the model's configuration without any weights, and that there is room to try it."""
    draft = inputs.draft
    with torch.device("meta"):
        model = classifiers.new_classifier(config, draft.seed)
    probes.require_known_keys(model, inputs.model.config or ())
    if classifiers.merged_buffers(model):
        _require_merged_buffers(draft, config.model_type)
    require_room(model.num_parameters(), draft, inputs.machine.options.device)


def _require_merged_buffers(draft: RunSpec, model_type: str) -> None:
    """Raises UserError if the draft's settings do not suit a model with batch normalization."""
    if draft.adapter:
        raise UserError(
            f"an adapter cannot be used with this {model_type} model, because its batch "
            "normalization would change the frozen base; leave out the adapter to train the whole "
            "model, or choose a ViT"
        )
    if draft.sync.strategy != "quorum":
        raise UserError(
            f"sync.strategy {draft.sync.strategy} cannot merge the statistics of this {model_type} "
            "model's batch normalization; choose quorum, or a ViT"
        )
    if draft.inner.batch_size < 2:
        raise UserError(
            f"inner.batch_size is 1, and the batch normalization of this {model_type} model needs "
            "several images; set it to 16 or more"
        )
    if draft.inner.step_examples < 2:
        raise UserError(
            "inner.batch_divisor leaves one image per step, and the batch normalization of this "
            f"{model_type} model needs several; lower it"
        )


def _write_images(
    inputs: Inputs, processing: ImageProcessing, own_classes: list[str], files: RunFiles
) -> ImageSummary:
    """Writes the image shards. If the classes are the checkpoint's, they keep its order."""

    def as_in_checkpoint(found: list[str]) -> list[str]:
        return own_classes if sorted(found) == sorted(own_classes) else found

    data = inputs.draft.data
    report = inputs.report
    source = open_images(data, inputs.base, report, data.classes)
    classes = Classes(data.classes or source.classes, bool(data.classes), as_in_checkpoint)
    with progress_bar("reading the images") as progress:
        images = prepare_images(source, processing.resize, report, progress)
        written = write_image_shards(images, classes, processing.size, files.data, report)
    require_few_bad_rows(inputs.draft.data, report)
    return written


def _original_model(inputs: Inputs, config: PretrainedConfig) -> PreTrainedModel:
    """Returns the classifier with its first weights: the checkpoint's, or random ones."""
    seed = inputs.draft.seed
    checkpoint = inputs.model.checkpoint
    if checkpoint:
        return classifiers.pretrained_classifier(
            checkpoint, config, seed, warn=inputs.warnings.append
        )
    return classifiers.new_classifier(config, seed)


def _data_facts(inputs: Inputs, written: ImageSummary) -> DataFacts:
    return DataFacts(
        files=inputs.report,
        num_examples=written.num_images,
        num_held_out=written.num_held_out,
        num_tokens=written.num_images,
        num_targets=written.num_images,
        num_shards=written.num_shards,
        sample="",
        sample_targets="",
    )
