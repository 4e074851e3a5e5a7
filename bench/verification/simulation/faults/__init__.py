"""Fault injection: process, network and disk faults, and the schedule that draws them."""
