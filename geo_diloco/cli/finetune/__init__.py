"""`geo-diloco finetune`."""
