import pytest

pytest.register_assert_rewrite("tests.journeys.checks", "tests.journeys.events", "tests.journeys.run")
