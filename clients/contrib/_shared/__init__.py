"""The adapters' private helpers. Any release may change them."""
