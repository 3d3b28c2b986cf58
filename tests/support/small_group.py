"""The journey and the base model that the tests of a group's life share."""

from dataclasses import replace

from tests.journeys import models
from tests.journeys.choices import Fleet, Journey

FIRST = Journey.named("calm-llama_bf16-default-lora-messages-finetune-syncer_folder-3")


def with_machines(count):
    return Journey(**vars(FIRST) | {"fleet": Fleet(str(count), count, epochs=2)})


def base_of(journey):
    """One layer is enough, since the journeys judge what a group's model learns."""
    model = journey.model
    config = model.config | {"num_hidden_layers": 1}
    return models.model_folder(replace(model, name=f"{model.name}_shallow", config=config))
