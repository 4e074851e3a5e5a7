"""Entry point for `python -m coterie.bench.fuzz`."""

from .verification.fuzz.command import main

if __name__ == "__main__":
    main()
