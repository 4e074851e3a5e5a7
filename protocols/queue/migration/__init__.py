"""What only the logs of earlier releases hold."""
