"""The quality study: simulated training runs that compare settings and methods. See benchmarks/study/README.md."""
