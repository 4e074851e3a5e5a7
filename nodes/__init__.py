"""The server side: node process, storage, HTTP gateway and operator tools."""
