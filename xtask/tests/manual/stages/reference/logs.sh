## sample: INFO synod::event
