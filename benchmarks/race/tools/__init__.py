"""One module for each tool in the race, with a function for each role of a `Job`, and what they share."""
