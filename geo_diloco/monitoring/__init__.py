"""Views of a run's status: health, metrics, TensorBoard logs and the dashboard."""
