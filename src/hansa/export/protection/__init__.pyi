from hansa.export.protection.rate_limited_model import RateLimitedModel as RateLimitedModel
from hansa.export.protection.trigger_set import TriggerSet as TriggerSet
from hansa.export.protection.watermark import Watermark as Watermark
from hansa.export.protection.watermark import watermark_p_value as watermark_p_value
