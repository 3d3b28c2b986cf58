"""Choose a run's settings (docs/design/planning.md).

Before the run, `plan.py` turns a user's request into a manifest, with the help of `recipes/`. During the run, `rules/`
fits the plan to the learners that have joined.
"""
