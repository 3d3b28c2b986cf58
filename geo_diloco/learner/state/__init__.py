"""The model and optimizers of a learner, and transfers between them and host memory."""
