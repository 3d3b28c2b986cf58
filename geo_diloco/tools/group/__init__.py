"""What a member of 0.12.0 still needs while it runs on after an upgrade. Groups are in `geo_diloco.groups`."""
