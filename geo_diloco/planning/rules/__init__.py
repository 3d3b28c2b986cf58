"""Choose a run's adaptive settings for its learners and their links (docs/design/planning.md).

A plan enters the protocol core as an event, which the tape records. The rules here can therefore change without
affecting any replay.
"""
