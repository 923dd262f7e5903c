"""What ``rpcnet run`` serves."""

from .billing import CardBilling
from .orders import SqlOrders
from .pricing import ModelPricing

services = [CardBilling, ModelPricing, SqlOrders]
