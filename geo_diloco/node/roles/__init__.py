"""The kinds of node, each of which connects the core to its handlers and services, starts them and shuts them down."""
