"""A channel layer for Django Channels. See docs/channels.md."""

from .layer import ChannelLayer

__all__ = ["ChannelLayer"]
