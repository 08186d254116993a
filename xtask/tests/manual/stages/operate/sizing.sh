for n in 1 2 3; do node $n --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380; done
for n in 1 2 3; do eventually synod status --ready --endpoints 10.0.0.$n:2379; done
