"""Publish a run's downloads and its public page in a bucket, or in a folder behind a web server."""
