"""A Django shop and a BullMQ queue in front of Lockgate, for check_application.py."""
