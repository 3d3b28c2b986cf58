"""Read what earlier releases stored, and return it in today's form. Nothing here writes an old form."""
