FROM 127.0.0.1:5000/busybox:1
COPY visit.sh /www/cgi-bin/answer
CMD ["httpd", "-f", "-p", "80", "-h", "/www"]
