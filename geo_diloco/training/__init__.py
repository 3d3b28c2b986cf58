"""Forwarding modules, for the paths that manifests store or that a release has used. Add no code here."""
