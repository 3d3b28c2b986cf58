"""A read-only web page that shows the status of a run."""
