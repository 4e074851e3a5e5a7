"""The client halves of the built-in protocols. The runtime and the generic core know none."""

from .core.cache.plugin import CacheClientPlugin
from .core.queues.plugin import QueueClientPlugin
from .core.topics.plugin import TopicClientPlugin
from .core.waits import Waits

BUILTIN = (CacheClientPlugin, QueueClientPlugin, TopicClientPlugin, Waits)
