"""A second coterie cluster, which runs the volatile rows on a durable cache."""

from .coterie import Coterie


class Durable(Coterie):
    durability = "coterie with durable=True, fsync on a majority before each response"
    always_durable = True
