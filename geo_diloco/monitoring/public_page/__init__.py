"""The static page that anybody may read about an open run."""
