"""An open pretraining run whose volunteers come and go, beside one machine."""
