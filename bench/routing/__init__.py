"""Routing and admission, compared with other routers."""
