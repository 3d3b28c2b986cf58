"""The learner's state machine: sampling, uploads and adoption."""
