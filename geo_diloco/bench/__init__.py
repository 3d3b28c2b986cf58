"""The benchmarks of `geo-diloco bench`."""
