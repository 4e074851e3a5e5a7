"""Taking, receiving and comparing snapshots, and giving their space back."""
