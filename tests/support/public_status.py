"""The status of a large open run, whose texts are full of what the public must not see or run."""

import math

from geo_diloco.manifest import AboutSpec
from geo_diloco.monitoring.public_page.summary import VolunteerNeeds
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.status_document import RUN

MARKUP = "<img src=x onerror=alert(1)></td><b>{{ 7*7 }}"
NAMES = ["Ash", MARKUP, "", "Érable | Team 北", "W" * 64, "مجموعة التدريب", *(f"volunteer {n}" for n in range(94))]
SECRETS = ["192.0.2.7", "/srv/run", "someones-laptop"]
INVITE = Invite(run=RUN, bootstraps=(), bootstrap_urls=("http://192.0.2.7:31331",), tls=True).to_string()
ABOUT = AboutSpec(
    description=f"A small model that answers questions about gardening. {MARKUP}",
    owner="The garden club",
    link="https://example.org/garden",
    data="Books whose copyright has expired.",
    license="apache-2.0",
    model_url="https://example.org/garden/model",
)
NEEDS = VolunteerNeeds(
    gpu=14 * 10**9, memory=9 * 10**9, disk=25 * 10**9, download=4 * 10**9, per_sweep=10**8, num_fragments=4
)


def public_status(**changes):
    people = [(f"{n * 2654435761 % 2**32:08x}", name) for n, name in enumerate(NAMES, 1)]
    machine = {"host": "someones-laptop (RTX)", "connected": True, "doing": "training", "doing_code": "training"}
    fields = {
        "run": RUN,
        "name": "community-1b",
        "role": "syncer",
        "tokens_total": 148_000_000_000,
        "commits": 5000,
        "schedule": {"stop_tokens": 400_000_000_000},
        "activity": {"tokens_per_s": 1_090_000.0, "commit_age_s": 1.0},
        "served_by": {"peer": "ab" * 32, "address": "192.0.2.7:31340"},
        "names": {"cd" * 32: "someones-laptop"},
        "loss_files": "/srv/run/corpus",
        "finish_reason": "ended from /srv/run",
        "curve": [[n, n, n * 148_000_000, 2.3 + 8 / math.sqrt(n + 1)] for n in range(1001)],
        "places": 300,
        "num_waiting": 42,
        "learners": [
            machine | {"peer": f"{n:064x}", "person": person, "public_name": name, "tokens_per_s": 4000.0 - n}
            for n, (person, name) in enumerate(people * 3)
        ],
        "credit": {
            "people": 100_000,
            "tokens": 148_000_000_000,
            "leaders": [
                {"id": person, "name": name, "tokens": 9_000_000_000 // rank, "machines": 3}
                for rank, (person, name) in enumerate(people, 1)
            ],
        },
    }
    return RunStatus.model_validate(fields | changes)
