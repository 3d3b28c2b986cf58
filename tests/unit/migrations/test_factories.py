from geo_diloco.models.factories import from_factory


def test_the_digits_factory_answers_to_the_name_that_manifests_store():
    assert list(from_factory("geo_diloco.training.digits:vit_on_digits", {}).parameters())
