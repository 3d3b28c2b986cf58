"""Groups: machines that join once, and then train each run that the owner opens."""
