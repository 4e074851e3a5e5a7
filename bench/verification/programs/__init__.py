"""Steps of user programs that record a history. The simulator and chaos both run them."""
