"""An engine process's side of the protocol: its HTTP server and the batches that it holds."""
